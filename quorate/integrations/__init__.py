"""Quorate inside other training frameworks, with one module for each.

Importing this package imports no framework. Accelerate and Ray Train need no module: their scripts call
`quorate.distributed`.
"""

"""Reports of runs: one HTML file that opens without a network, or one table in the terminal.

Everything here reads only run folders, and treats their content as untrusted.
"""

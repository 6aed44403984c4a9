"""Decides where the units of a trained model run: on the device, at the edge or in the cloud."""

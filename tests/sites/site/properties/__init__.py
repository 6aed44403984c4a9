"""The parts of the property test of sites, `tests/sites/site/test_properties.py`."""

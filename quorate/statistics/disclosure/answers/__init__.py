"""The gate between the rows of a site and its statistics."""

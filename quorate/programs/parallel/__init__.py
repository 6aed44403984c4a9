"""The steps of pipelines and of sharded models."""

"""Clients download a request's chunks from each other, so that the server sends each chunk only a few times."""

"""Training over slow links: compression, collectives, and overlap of communication with computation."""

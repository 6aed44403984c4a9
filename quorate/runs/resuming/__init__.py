"""Finding the checkpoint from which a run resumes, and adapting it to other workers."""

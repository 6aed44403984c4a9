"""What a loop knows of the script, whichever transport connects the workers: hooks, guards and views of the model."""

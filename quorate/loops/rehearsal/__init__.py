"""What the processes of a script record for `quorate rehearse`, which `analyses/rehearsal.py` starts."""

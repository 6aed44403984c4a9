"""What workers, parties and auditors of a federation share: invitation, home, link, and the model's parts."""

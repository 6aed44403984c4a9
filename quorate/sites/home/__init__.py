"""What a site keeps: its rules, its records of trainings and approvals, and its privacy account."""

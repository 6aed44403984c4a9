"""What is checked and forecast before a federation starts."""

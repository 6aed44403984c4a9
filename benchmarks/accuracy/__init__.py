"""The accuracy that training methods reach, and published results that recipes reproduce."""

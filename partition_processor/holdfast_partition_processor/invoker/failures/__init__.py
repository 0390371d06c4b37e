"""What follows a failure or a crash: the retries of attempts and steps, and the record of where it happened."""

"""What restricted tokens may do with admin operations: those limited to services, and those without payloads."""

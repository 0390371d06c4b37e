"""The frames that an attempt sends: how they are validated, applied and stored in or beside the journal."""

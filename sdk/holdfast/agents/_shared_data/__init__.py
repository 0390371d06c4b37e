"""Lets an agent's steps change the handler's data, such as ``deps``. Start with `shared`."""

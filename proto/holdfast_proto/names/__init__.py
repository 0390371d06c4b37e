"""The forms of identifiers, keys and names, as users see them and as they are stored."""

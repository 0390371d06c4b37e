"""What differs in a program that owns its node: a `site`, or a script, which has no operator and no older version."""

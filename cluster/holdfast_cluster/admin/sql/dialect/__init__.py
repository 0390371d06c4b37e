"""The supported SQL dialect: parsing, type checking, and translation for SQLite. Start at `translation`."""

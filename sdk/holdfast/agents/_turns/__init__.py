"""The parts of a `Conversation`: its revised history, unanswered turns, arguments and version."""

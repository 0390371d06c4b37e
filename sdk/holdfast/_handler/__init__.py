"""Runs handlers, in three layers. The core imports neither of the other two.

The core
    `attempt` connects a `journal`, one of the `runners` and the `steps`; start reading there. They use `capacity`,
    `diagnostics` and `sameness`.
Features
    `features` has a module or a folder for each. They are built on `attempt.core`.
Checks
    `checks` stop a handler that is visibly wrong, and warn where they have to guess.

Above them, `context` offers the features to a handler, and `assembly` gives an attempt that context and the checks.
`replay` runs a handler on a recorded journal, without side effects.
"""

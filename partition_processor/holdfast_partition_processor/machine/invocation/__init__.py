"""The lifecycle of an invocation: starting, suspending, retrying, completing and purging it."""

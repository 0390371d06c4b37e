"""The JSON of handlers' inputs and results: its schemas, and how nodes and SDKs read and compare it."""

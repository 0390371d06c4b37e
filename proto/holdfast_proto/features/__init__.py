"""The names, headers and metadata on which nodes and SDKs agree, with one module for each feature."""

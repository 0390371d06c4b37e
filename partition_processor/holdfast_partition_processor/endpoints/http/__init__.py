"""Endpoints that use the Restate service protocol over HTTP or AWS Lambda, with one request per attempt."""

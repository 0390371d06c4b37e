"""The gRPC port for clients, and the audit of the requests that bypass the admin service."""

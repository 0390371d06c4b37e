"""The catalog of deployments: services, handlers, their options and their limits."""

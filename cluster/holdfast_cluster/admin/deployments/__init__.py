"""Administration of deployments and their services."""

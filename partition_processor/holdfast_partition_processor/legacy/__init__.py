"""Reading what earlier releases wrote. Nothing here runs for data of the current format."""

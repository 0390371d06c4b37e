"""Reads the commands and rows of earlier formats. Nothing here runs for data of the current format."""

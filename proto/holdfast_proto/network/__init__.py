"""What every client needs to reach a node or a store: name look-ups, dialling, tokens and the causes of failures."""

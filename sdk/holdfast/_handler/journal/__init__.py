"""The journal as a handler sees it: issuing commands, comparing them on replay, and delivering notifications."""

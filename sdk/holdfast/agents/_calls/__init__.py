"""What accompanies an agent's model calls and tool calls: approvals, live text, validation and failures."""

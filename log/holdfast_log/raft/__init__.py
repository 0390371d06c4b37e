"""The Raft consensus core of one group. It is pure: it uses no clock, disk or network."""

"""What operators and workers use to inspect and change a cluster: operations, REST, SQL and the web UI."""

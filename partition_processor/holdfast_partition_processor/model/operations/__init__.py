"""The rows and commands of operators' work: audits, bulk actions, erasures, namespaces and failed work."""

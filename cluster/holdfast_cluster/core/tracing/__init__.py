"""Exports traces to an OpenTelemetry collector, if the environment names one."""

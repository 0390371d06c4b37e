"""Sign-on: accepts the tokens of an OpenID Connect provider, and obtains them for the web UI and the command line."""

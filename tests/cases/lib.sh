# Sourced by the shared cases after their own lib.sh.

# consul-check-of-localhost searches the log of Python's web server for requests from 127.0.0.1. With unbuffered
# stdout, the start banner matches too. Requests are logged to stderr, so the case still sees them.
unset PYTHONUNBUFFERED

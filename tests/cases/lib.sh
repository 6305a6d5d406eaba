# Sourced by the shared cases after their own lib.sh.

# consul-check-of-localhost searches the log of Python's web server for requests from 127.0.0.1. With unbuffered
# stdout, the start banner matches too. Requests are logged to stderr, so the case still sees them.
unset PYTHONUNBUFFERED

# `etcdctl user list` ignores --command-timeout and waits for ever if nothing listens. certificate-lent-to-clients
# runs it against a gateway that has refused to start, which that case accepts.
etcdctl() {
  case "$*" in
    *"--command-timeout 3s user list") timeout 10 etcdctl "$@" ;;
    *) command etcdctl "$@" ;;
  esac
}

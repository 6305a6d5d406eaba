# Sourced by the shared cases after their own lib.sh.

# A program and not a function, because cases send signals to what they have started.
printf '#!/usr/bin/env bash\nexec %q %q "$@"\n' "$PWD/tests/cases/generated-form" "$MERIDIAN" >"$DIR/generated-form"
chmod +x "$DIR/generated-form"
MERIDIAN=$DIR/generated-form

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

printf '#!/usr/bin/env bash\nexec %q %q "$@"\n' "$PWD/tests/cases/former-commands" "$MERIDIAN" >"$DIR/former-commands"
chmod +x "$DIR/former-commands"; MERIDIAN=$DIR/former-commands

adopt_restored_cluster() { "$MERIDIAN" recover --yes --admin "$1"; }

# Runs in the client's pod: puts keys under the prefix $1, until one succeeds after the file $2 has appeared.
# Prints the result, key and time of each. Every put has its own connection.
while ((SECONDS < 900)); do
    key=$1$((++count))
    is_last=false
    [ ! -e "$2" ] || is_last=true
    if etcdctl put "$key" value >/dev/null; then
        echo "ok $key $EPOCHREALTIME"
        ! $is_last || exit 0
    else
        echo "failed $key $EPOCHREALTIME"
    fi
    sleep 0.2
done
exit 1

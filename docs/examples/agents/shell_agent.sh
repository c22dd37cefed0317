#!/bin/sh
# Usage: shell_agent.sh PLAN NAME COMMAND...
# COMMAND reads each claim as JSON, and prints the item's result.
plan=$1 me=$2
shift 2

while claim=$(coordq task claim --plan "$plan" --me "$me" --wait "${WAIT:-10m}" --json); do
    token=$(printf %s "$claim" | jq -r .token)
    # Renew the lease for as long as this script lives.
    while sleep 20 && kill -0 $$ && coordq task beat "$token"; do :; done >/dev/null 2>&1 &
    if result=$(printf %s "$claim" | "$@"); then
        coordq task finish "$token" --text "$result"
    else
        coordq task finish "$token" --error "$1 has failed: $result"
    fi
    kill $!
done

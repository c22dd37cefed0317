#!/bin/sh
# Usage: shell_agent.sh PLAN NAME COMMAND...
# COMMAND reads each claim as JSON, and prints the item's result.
plan=$1 me=$2
shift 2
export COORDQ_PLAN_EDIT_ME="$me" # the default of `coordq plan edit --me`
output=$(mktemp)
trap 'rm -f "$output"' EXIT

while claim=$(coordq task claim --plan "$plan" --me "$me" --wait "${WAIT:-10m}" --json); do
    token=$(printf %s "$claim" | jq -r .token)
    printf %s "$claim" | "$@" >"$output" &
    work=$!
    # Renew the lease. Stop COMMAND if the claim is lost, or if this script is killed.
    (while sleep 20 && kill -0 $$ && coordq task beat "$token"; do :; done; kill $work) >/dev/null 2>&1 &
    beats=$!
    if wait $work; then
        jq -Rs 'rtrimstr("\n")' "$output" | coordq task finish "$token" --result @-
    else
        coordq task finish "$token" --error "$1 has failed"
    fi
    kill $beats
done

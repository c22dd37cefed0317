#!/bin/sh
# Usage: shell_agent.sh PLAN NAME COMMAND...
# COMMAND reads each claim as JSON, and prints the item's result.
# To reject an earlier item, it prints a line such as "REJECT build: the page has no test".
plan=$1 me=$2
shift 2
output=$(mktemp)
trap 'rm -f "$output"' EXIT

finish() {
    if verdict=$(grep -m 1 '^[*# ]*REJECT' "$output"); then
        set -- --reject "$(printf %s "$verdict" | sed 's/^[*# ]*REJECT[*: ]*//; s/[*: ].*//')"
    fi
    jq -Rs 'rtrimstr("\n")' "$output" | coordq task finish "$token" --result @- "$@"
}

while claim=$(coordq task claim --plan "$plan" --me "$me" --wait "${WAIT:-10m}" --json); do
    token=$(printf %s "$claim" | jq -r .token)
    printf %s "$claim" | "$@" >"$output" &
    work=$!
    # Renew the lease. Stop COMMAND if the claim is lost, or if this script is killed.
    (while sleep 20 && kill -0 $$ && coordq task beat "$token"; do :; done; kill $work) >/dev/null 2>&1 &
    beats=$!
    if ! wait $work; then
        coordq task finish "$token" --error "$1 has failed"
    elif ! finish; then
        coordq task finish "$token" --error "coordq has refused the output of $1"
    fi
    kill $beats
done

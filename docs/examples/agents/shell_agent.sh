#!/bin/sh
# Usage: shell_agent.sh PLAN NAME COMMAND...
# COMMAND reads each claim as JSON, and prints the item's result.
# The last line of a review is "APPROVE COMMIT" or "REJECT ITEM: REASON".
: "${3:?Give a plan, your name and a command.}"
plan=$1 me=$2
shift 2
output=$(mktemp)
trap 'rm -f "$output"' EXIT

field() { printf %s "$claim" | jq -r "$1"; }

fail() {
    echo "$1" >&2
    coordq task finish "$token" --error "$@"
}

finish() {
    verdict=$(grep . "$output" | tail -n 1 | tr -d '*`')
    case $verdict in
    "REJECT "*:*)
        if [ "$(field .item.round)" -ge 3 ]; then
            fail "The last round has ended with: $verdict" --no-retry
            return
        fi
        set -- --reject "$(printf %s "${verdict#REJECT }" | cut -d : -f 1)"
        ;;
    *REJECT*) return 1 ;; # Never take an unclear answer for an approval.
    *) [ "$(field .item.role)" != reviewer ] || echo "$verdict" | grep -Eqx 'APPROVE [0-9a-f]+' || return 1 ;;
    esac
    jq -Rs 'rtrimstr("\n")' "$output" | coordq task finish "$token" --result @- "$@"
}

while claim=$(coordq task claim --plan "$plan" --me "$me" --wait "${WAIT:-10m}" --json); do
    token=$(field .token)
    printf %s "$claim" | "$@" >"$output" &
    work=$!
    # Renew the lease. Stop COMMAND if the claim is lost, or if this script is killed.
    (while sleep 20 && kill -0 $$ && coordq task beat "$token"; do :; done; kill $work) >/dev/null 2>&1 &
    beats=$!
    if ! wait $work; then
        fail "$1 has failed"
    elif ! finish; then
        fail "The output of $1 has no valid verdict, or was refused"
    fi
    kill $beats 2>/dev/null
done

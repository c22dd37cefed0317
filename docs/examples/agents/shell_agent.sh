#!/bin/sh
# Usage: shell_agent.sh PLAN NAME COMMAND...
# COMMAND reads each claim as JSON, and prints the item's result.
# For an item with the role "reviewer", its last line is "APPROVE COMMIT" or "REJECT ITEM: REASON".
plan=$1 me=$2
shift 2
output=$(mktemp)
trap 'rm -f "$output"' EXIT

finish() {
    if [ "$(printf %s "$claim" | jq -r .item.role)" = reviewer ]; then
        verdict=$(grep . "$output" | tail -n 1 | tr -d '*`')
        case $verdict in
        APPROVE*) ;;
        "REJECT "*:*) set -- --reject "$(printf %s "${verdict#REJECT }" | cut -d : -f 1)" ;;
        *) return 1 ;; # Never take an unclear answer for an approval.
        esac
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
        coordq task finish "$token" --error "The output of $1 has no valid verdict, or was refused"
    fi
    kill $beats
done

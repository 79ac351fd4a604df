#!/usr/bin/env bash
# Records what a release writes and serves, for the tests in ../all/released.rs: record.sh PATH_OF_MACULA_CTL COMMIT
#
# Runs a closed mesh of the nodes `a` and `b`, with a link and a bridge to the node `cloud`. Fills their stores and kills
# them with SIGKILL. Needs curl, jq, wat2wasm and mosquitto's clients. The release's new configuration keys are listed by
# hand, in macula/tests/released.
set -euo pipefail
ctl=$(realpath "$1") commit=$2 out=$(realpath "$(dirname "$0")")
HOME=$(mktemp -d)
export HOME XDG_RUNTIME_DIR=$HOME/run MACULA_SECURITY_CERTIFICATE_LIFE=3650d
trap 'kill -9 $(jobs -p) 2>/dev/null || true; rm -rf "$HOME"' EXIT
cd "$HOME"

a() { "$ctl" --node a "$@"; }
b() { "$ctl" --node b "$@"; }
cloud() { "$ctl" --node cloud "$@"; }
retry() { for _ in $(seq 100); do "$@" >/dev/null 2>&1 && return; sleep 0.2; done; "$@"; }
port() { "$1" status -o json | jq -r --arg key "$2" '.doors[] | select(.key == $key) | .addr | split(":")[1]'; }
# holds FILTER COMMAND...: succeeds if the jq filter is true of the command's output.
holds() { "${@:2}" -o json | jq -e "$1"; }
# readings NODE TOPIC FIRST LAST: publishes these numbers.
readings() { for n in $(seq "$3" "$4"); do "$1" publish "$2" "$n" --ack >/dev/null; done; }
# crash PID: kills a node once it has synced its cursors, which it does within a second.
crash() { sleep 3; kill -9 "$1"; wait "$1" || true; }

# syntax COMMAND...: prints the lines that ../../src/cli/released_test.rs describes, without the global options.
syntax() {
    local section='' position=0 line name value names
    local subcommand='^  ([a-z-]+)  ' argument='^  ([<[])[^]>]*.(\.\.\.)?'
    local option='^ +((-.), )?(--[a-z0-9-]+)( \[?<)?' choices='\[possible values: ([^]]*)' alias='\[alias: ([^]]*)'
    echo "$*"
    while IFS= read -r line; do
        if [[ $line =~ ^[A-Z].*:$ ]]; then
            section=$line
        elif [[ $section == *topics: ]]; then
            continue
        elif [[ $line =~ $option ]]; then
            names="${BASH_REMATCH[2]} ${BASH_REMATCH[3]}" value=${BASH_REMATCH[4]:+=VALUE}
            [[ $# -gt 0 && ${BASH_REMATCH[3]} =~ ^--(node|site|output|help|version)$ ]] && continue
            [[ $line =~ $alias ]] && names+=" ${BASH_REMATCH[1]}"
            for name in $names; do
                echo "$* $name$value"
                [[ $line =~ $choices ]] && for choice in ${BASH_REMATCH[1]//,/}; do echo "$* $name=$choice"; done
            done
        elif [[ $line =~ $argument ]]; then
            echo "$* $((++position))"
            [[ ${BASH_REMATCH[1]} == '[' ]] && echo "$* $position?"
            [[ ${BASH_REMATCH[2]} ]] && echo "$* $position..."
        elif [[ $line =~ $subcommand && ${BASH_REMATCH[1]} != help ]]; then
            syntax "$@" "${BASH_REMATCH[1]}"
        fi
    done < <({ [[ $# -eq 0 ]] && "$ctl" help commands 2>/dev/null; } || "$ctl" "$@" -h)
    return 0
}
syntax | sed 's/^ //; /^$/d' | LC_ALL=C sort -u >"$out/commands-$commit.txt"

start_cloud() {
    MACULA_GATEWAY_MQTT=0 MACULA_GATEWAY_HTTP=0 "$ctl" start --name cloud --listen 127.0.0.1:0 --data-dir cloud 2>cloud.log &
    cloud_pid=$!
    retry cloud status
}
start_cloud
cat >links.toml <<LINKS
[cloud]
url = "http://127.0.0.1:$(port cloud gateway.http)"
send = ["meter.#"]
receive = ["commands.#"]
prefix_there = "linked"

[bridge.cloud]
url = "mqtt://127.0.0.1:$(port cloud gateway.mqtt)"
topics = [{ filter = "meter/#", qos = 1, prefix_there = "bridged/" }]
LINKS

# The short queue makes the MQTT sessions continue on disk.
MACULA_GATEWAY_MQTT=0 MACULA_GATEWAY_HTTP=0 MACULA_GATEWAY_SESSION_EXPIRY_MAX=3650d MACULA_GATEWAY_QUEUE_MESSAGES_MAX=60 \
    MACULA_GATEWAY_LINKS_FILE=links.toml MACULA_PLUGINS_ENABLED=true \
    "$ctl" start --name a --listen 127.0.0.1:0 --data-dir a 2>a.log &
a_pid=$!
retry a status
a mesh create home
"$ctl" start --name b --listen 127.0.0.1:0 --data-dir b --join "$(a invite --role sensor)" 2>b.log &
b_pid=$!
retry b log append orders one
a invite --count 3 --expires 3650d >/dev/null

# The site `shed` reports its health once, and is absent from then on.
MACULA_PLATFORM_ELIGIBLE=false MACULA_STATE_KEEP=false \
    "$ctl" start --name shed --listen 127.0.0.1:0 --data-dir shed --join "$(a invite)" 2>shed.log &
retry holds 'any(.name == "shed" and .health != null)' a sites
"$ctl" --node shed stop

cat >policy.toml <<POLICY
[everybody]
$(printf '%s = ["#"]\n' publish subscribe durable call register elect lock log state)
deny_publish = ["forbidden.#"]

[role.authority]
admin = "operator"

[user.ben]
admin = "operator"
POLICY
a config set --save security.policy_from_mesh true
b config set --save security.policy_from_mesh true admin.remote off node.tags zone=garden
a authz deploy policy.toml --wait 20s

a log append orders two three
a state set colour green
a state set room 21.5 --field temperature
a state add present ada ben eve
a state remove present ben
a state incr visits --by 3
b state incr visits --by 4
a state set deleted soon
a state delete deleted
for n in $(seq 50); do a publish "room.$n" "value $n" --retain; done
a retained room.50 --clear
printf '0123456789%.0s' $(seq 10000) | a publish camera.picture - --retain

echo "a long secret" | a user add anna
a token create ben --role operator >token

# One client disconnects. The other one stops reading, so it has unacknowledged messages when its node is killed.
mqtt=(-p "$(port a gateway.mqtt)" -u anna -P "a long secret")
mosquitto_sub "${mqtt[@]}" -c -i away -q 1 -t 'queued/#' -E
mosquitto_sub "${mqtt[@]}" -c -i stalled -q 1 -t 'queued/#' -E
mosquitto_sub "${mqtt[@]}" -c -i stalled -q 1 -t 'queued/#' &
sleep 1
kill -STOP $!
seq 100 | mosquitto_pub "${mqtt[@]}" -q 1 -t queued/reading -l

# Readings 1 to 10 reach every destination. The subscription `archive` has consumed five of them.
wat2wasm "$out/../all/plugins/guest.wat" -o guest.wasm
a subscribe --durable archive 'meter.#' --count 0
a subscribe --durable outputs out --count 0
a subscribe --durable commands 'commands.#' --count 0
cloud subscribe --durable linked 'linked.#' --count 0
cloud subscribe --durable bridged 'bridged.#' --count 0
a log capture readings 'meter.#'
a plugin add counter guest.wasm --on 'meter.#' --durable --set label=first --wait 30s
retry holds 'length == 2 and all(.trouble == null)' a links
readings a meter.kitchen 1 10
readings cloud commands.valve 1 5
a subscribe --durable archive 'meter.#' --count 5
retry holds 'all(.sent == 10 and .waiting == 0) and any(.received == 5)' a links

# The subscription `small` loses its oldest messages.
a subscribe --durable small flood --when-full drop-oldest --backlog-max 64KiB --count 0
for n in $(seq 10); do printf "%010000d" "$n" | a publish flood - --ack >/dev/null; done
retry holds 'any(.name == "small")' a durable losses

a backup a.tar

routes() { jq -r '.paths | to_entries[] | .key as $path | .value | keys[] | "\(ascii_upcase) \($path)"'; }
curl -sf --unix-socket "$XDG_RUNTIME_DIR/macula/a.sock" http://node/openapi.json | routes >"$out/routes-$commit.txt"
curl -sf "http://127.0.0.1:$(port a gateway.http)/openapi.json" | routes >"$out/gateway-routes-$commit.txt"
a metrics | awk '$2 == "TYPE" { print $3 }' | sort -u >"$out/metrics-$commit.txt"

# Readings 11 to 20 wait in the queues of the link and the bridge.
crash "$cloud_pid"
readings a meter.kitchen 11 20
retry holds 'length == 20' a log read readings

# Readings 21 to 30, and ten more messages for the MQTT sessions, wait in the outbox of `b`.
crash "$a_pid"
readings b meter.kitchen 21 30
readings b queued.reading 101 110
b outbox
crash "$b_pid"

# Commands 6 to 10 wait at the accepting side of the link.
start_cloud
readings cloud commands.valve 6 10
crash "$cloud_pid"

# shellcheck disable=SC2046
kill -9 $(jobs -p)
wait || true
tar --exclude '*.reserve' --owner 0 --group 0 --numeric-owner -czf "$out/data-$commit.tar.gz" a b cloud token a.tar

#!/usr/bin/env bash
# Records what a release writes and serves, for the tests in ../all/released.rs: record.sh PATH_OF_MACULA_CTL COMMIT
#
# Runs a closed mesh of two nodes, fills it, and kills both nodes with SIGKILL. Needs curl, jq and mosquitto's clients.
set -euo pipefail
ctl=$(realpath "$1") commit=$2 out=$(realpath "$(dirname "$0")")
HOME=$(mktemp -d)
export HOME XDG_RUNTIME_DIR=$HOME/run
trap 'kill -9 $(jobs -p) 2>/dev/null || true; rm -rf "$HOME"' EXIT
cd "$HOME"

a() { "$ctl" --node a "$@"; }
retry() { for _ in $(seq 100); do "$@" >/dev/null 2>&1 && return; sleep 0.2; done; "$@"; }
port() { a status -o json | jq -r --arg key "$1" '.doors[] | select(.key == $key) | .addr | split(":")[1]'; }

MACULA_GATEWAY_MQTT=0 MACULA_GATEWAY_HTTP=0 MACULA_GATEWAY_SESSION_EXPIRY_MAX=3650d \
    "$ctl" start --name a --listen 127.0.0.1:0 --data-dir a 2>a.log &
retry a status
a mesh create home
"$ctl" start --name b --listen 127.0.0.1:0 --data-dir b --join "$(a invite --role sensor)" 2>b.log &
retry "$ctl" --node b log append orders one
a invite --count 3 --expires 3650d >/dev/null

a log append orders two three
a state set colour green
a state set room 21.5 --field temperature
a state add present ada ben eve
a state remove present ben
a state incr visits --by 3
"$ctl" --node b state incr visits --by 4
a state set deleted soon
a state delete deleted
for n in $(seq 50); do a publish "room.$n" "value $n" --retain; done
a retained room.50 --clear

echo "a long secret" | a user add anna
a token create ben --role operator >token

# One client disconnects. The other one stops reading, so it has unacknowledged messages when its node is killed.
mqtt=(-p "$(port gateway.mqtt)" -u anna -P "a long secret")
mosquitto_sub "${mqtt[@]}" -c -i away -q 1 -t 'queued/#' -E
mosquitto_sub "${mqtt[@]}" -c -i stalled -q 1 -t 'queued/#' -E
mosquitto_sub "${mqtt[@]}" -c -i stalled -q 1 -t 'queued/#' &
sleep 1
kill -STOP $!
seq 100 | mosquitto_pub "${mqtt[@]}" -q 1 -t queued/reading -l

routes() { jq -r '.paths | to_entries[] | .key as $path | .value | keys[] | "\(ascii_upcase) \($path)"'; }
curl -sf --unix-socket "$XDG_RUNTIME_DIR/macula/a.sock" http://node/openapi.json | routes >"$out/routes-$commit.txt"
curl -sf "http://127.0.0.1:$(port gateway.http)/openapi.json" | routes >"$out/gateway-routes-$commit.txt"
a metrics | awk '$2 == "TYPE" { print $3 }' | sort -u >"$out/metrics-$commit.txt"

# shellcheck disable=SC2046
kill -9 $(jobs -p)
wait || true
tar --exclude '*.reserve' --owner 0 --group 0 --numeric-owner -czf "$out/data-$commit.tar.gz" a b token

#!/bin/sh
# Run a FedCore project on a list of hosts over ssh; see README.md.
#   machines.sh deploy|start|stop PROJECT COORDINATOR_HOST WORKER_HOST...
set -eu
FEDCORE=${FEDCORE:-fedcore} # the command on the hosts
DATA=${DATA:-}              # the path of the data on each worker's host; it may contain {index}
SSH=${SSH:-ssh}

# On a host: run a command, and start it again, up to five times, if it is killed or fails.
if [ "${1:-}" = keep-running ]; then
    name=$2
    shift 2
    exec 9>>"$name.pid"
    flock --nonblock 9 || exit 0 # it is running already
    echo $$ >"$name.pid"
    trap 'kill "$child"; wait "$child"; exit' TERM
    for _ in 0 1 2 3 4 5; do
        "$@" 9>&- &
        child=$!
        wait "$child" && code=0 || code=$?
        case $name:$code in
        *:13[479] | worker-*:1) sleep 2 ;; # it was killed, or the worker's training has failed
        *) break ;;
        esac
    done
    exit
fi

[ $# -ge 4 ] || { sed -n '3s/^# */usage: /p' "$0" >&2; exit 2; }
action=$1 project=$2 coordinator=$3
shift 3
folder=fedcore/$(basename "$(cd "$project" && pwd)") # on each host, below the home directory

on() { # HOST COMMAND
    $SSH "$1" "mkdir -p '$folder' && cd '$folder' && $2"
}

launch() { # HOST NAME ARGUMENTS
    on "$1" "setsid -f sh machines.sh keep-running $2 $FEDCORE $3 >>$2.log 2>&1 </dev/null"
}

case $action in
deploy)
    for host in "$coordinator" "$@"; do
        tar -C "$project" --exclude ./runs --exclude ./.git --exclude ./.venv -c . |
            on "$host" "rm -rf project && mkdir project && tar -C project -x"
        on "$host" "cat >machines.new && mv machines.new machines.sh" <"$0"
    done
    ;;
start)
    launch "$coordinator" coordinator "coordinator project --address ${coordinator#*@} --workers $# --run-dir run"
    index=0
    for host in "$@"; do
        # The join string is a secret, so it travels through pipes and never in a command line.
        file=run/join/worker-$index.txt
        join=$(on "$coordinator" "for _ in \$(seq 120); do [ -e $file ] && exec cat $file; sleep 1; done; tail coordinator.log >&2; exit 1")
        echo "$join" | on "$host" "umask 077 && cat >worker-$index.txt"
        launch "$host" "worker-$index" "worker project --join worker-$index.txt ${DATA:+--data '$DATA'}"
        index=$((index + 1))
    done
    echo "To follow the job: ssh -t $coordinator $FEDCORE watch $folder/run"
    ;;
stop)
    for host in "$@" "$coordinator"; do
        # A file is locked for as long as its loop runs, so no other process gets the signal.
        on "$host" 'for file in *.pid; do [ ! -e "$file" ] || flock --nonblock "$file" true || { kill "$(cat "$file")" && flock "$file" true; }; done'
    done
    ;;
*)
    echo "error: unknown action $action; choose deploy, start or stop" >&2
    exit 2
    ;;
esac

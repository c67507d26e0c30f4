#!/usr/bin/env bash
# Becomes a RabbitMQ server on loopback that keeps its data in FOLDER, so that it can be started again.
#
# Usage: tests/checks/brokers/rabbitmq.sh FOLDER AMQP_PORT DISTRIBUTION_PORT
# brokers.sh sets RABBITMQ_PROGRAMS, and runs Erlang's port mapper on ERL_EPMD_PORT.
set -euo pipefail
folder=$1 amqp=$2 distribution=$3

echo "listeners.tcp.1 = 127.0.0.1:$amqp" >"$folder/rabbitmq.conf"
echo '[].' >"$folder/plugins"
# Without RUNNING_UNDER_SYSTEMD, the server would be a child process, which outlives a SIGKILL.
exec env -i -C "$folder" "PATH=$RABBITMQ_PROGRAMS:$PATH" "HOME=$folder" LANG=C.UTF-8 RUNNING_UNDER_SYSTEMD=true \
    "ERL_EPMD_PORT=$ERL_EPMD_PORT" ERL_AFLAGS='-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}' \
    "RABBITMQ_NODENAME=rabbit$amqp@localhost" "RABBITMQ_DIST_PORT=$distribution" \
    "RABBITMQ_CONFIG_FILE=$folder/rabbitmq.conf" "RABBITMQ_ENABLED_PLUGINS_FILE=$folder/plugins" \
    "RABBITMQ_MNESIA_BASE=$folder/data" "RABBITMQ_LOG_BASE=$folder" rabbitmq-server

#!/bin/sh
# Becomes a machine: what it writes below /etc, /usr/bin, /usr/lib and /var is seen by its own processes alone. The arguments
# are a folder for it and the program under test. It lives until it is killed, and its processes end with it.
set -eu
folder=$1 program=$2
mount -t tmpfs machine "$folder/over"
for dir in etc usr/bin usr/lib var; do
    over=$folder/over/$dir
    mkdir -p "$over/new" "$over/work"
    mount -t overlay machine -o "lowerdir=/$dir,upperdir=$over/new,workdir=$over/work" "/$dir"
done
touch /usr/bin/oarlock-under-test
mount --bind "$program" /usr/bin/oarlock-under-test

# An empty machine, and what the packages of cron and Prometheus leave there.
if id oarlock >/dev/null 2>&1; then userdel oarlock; fi
rm -rf /etc/oarlock /var/lib/oarlock /var/log/oarlock
mkdir -p /etc/cron.daily /etc/prometheus /usr/lib/systemd/system /var/backups
getent group prometheus >/dev/null || groupadd --system prometheus

ip link set lo up
echo ready
exec sleep infinity

#!/bin/sh
# Creates the service's user and random keys, and keeps those that exist. Run it as root. The Debian package runs it for you.
set -eu

getent passwd oncewire >/dev/null || useradd --system --user-group --home-dir /var/lib/oncewire --shell /usr/sbin/nologin oncewire
mkdir -p /etc/oncewire
for name in access-key secondary-key admin-key; do
  file=/etc/oncewire/$name
  if [ ! -s "$file" ]; then
    install --group oncewire --mode 640 /dev/null "$file"
    head -c 48 /dev/urandom | base64 >"$file"
  fi
done

# shellcheck shell=bash
# Sourced by the scripts that boot systemd in a container.

# Prints the cgroup hierarchies in which a container needs a group of its own.
hierarchies() {
  local name
  # With only cgroup v2, there is one hierarchy, and it is mounted here.
  if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    echo /sys/fs/cgroup
    return
  fi
  for name in systemd unified memory pids cpu; do
    [ ! -d "/sys/fs/cgroup/$name" ] || echo "/sys/fs/cgroup/$name"
  done
}

# shellcheck shell=bash disable=SC2154 # deploy.sh and deploy_tutorial.sh set hosts, run and three
# Sourced by deploy.sh: what `status`, `check`, the UI and the notifications say during the operator's week.

# Far below the default, so that a deployment or a reboot that sent a message would be caught.
notify_delay=15
# The host on which the operator looks.
viewer=flh1
messages_read=0

# Starts a webhook in the operator's namespace, and gives it to every server.
set_up_receiver() {
  local host
  : > "$run/messages"
  $hosts from python3 week/receiver.py 10.77.0.1 8099 "$run/messages" > "$run/receiver.log" 2>&1 &
  echo $! > "$run/receiver.pid"
  for host in $three; do succeeds "$host" "fairlead notify set --delay ${notify_delay}s http://10.77.0.1:8099/hook"; done
  succeeds flh2 'fairlead notify test'
}

unread_messages() { tail -n "+$((messages_read + 1))" "$run/messages"; }
has_unread_message() { [ -n "$(unread_messages)" ]; }
expect_no_message() { ! has_unread_message || fail "the receiver was told: $(unread_messages)"; }

# expect_message PATTERN: the receiver gets that, and nothing else.
expect_message() {
  within $((notify_delay + 60)) "the receiver is not told: $1" has_unread_message
  unread_messages | head -n 1 | grep -q -- "$1" || fail "the receiver was told \`$(unread_messages)\`, not: $1"
  messages_read=$((messages_read + 1))
  expect_no_message
}

# The lines of the summary are joined, because they break at the screen's width.
status_says() {
  on "$viewer" 'fairlead status --all' 2>&1 | tr -s ' \n' ' ' > "$run/section.log"
  grep -q -- "$1" "$run/section.log"
}
ui_says() { on "$viewer" /srv/shop/ui-verdict.sh 2>&1 | tee "$run/section.log" | grep -q -- "$1"; }
# What `check` prints on a terminal.
check_concludes() {
  on "$viewer" "script --quiet --command 'fairlead check' /dev/null" > "$run/section.log" 2>&1 < /dev/null
  grep -q -- "$1.* To see every check" "$run/section.log"
}

# eventually_says PREDICATE PATTERN
eventually_says() {
  local end=$(($(now) + 45000))
  until "$1" "$2"; do
    [ "$(now)" -lt "$end" ] || { cat "$run/section.log"; fail "$1 \`$2\` does not hold"; }
    sleep 1
  done
}

# expect_verdict VERDICT CONCLUSION: `status` and the UI begin with the first pattern, and `check` ends with the second.
expect_verdict() {
  eventually_says status_says "^$1"
  eventually_says ui_says "^$1"
  eventually_says check_concludes "$2"
}

# expect_problem TEXT CONCLUSION: it is the only problem, and the receiver is told of it once.
expect_problem() {
  expect_verdict "1 problem: $1" "$2"
  expect_message "^began: $1"
}

# shellcheck shell=bash disable=SC2154 # deploy.sh sets hosts, run and three
# Sourced by deploy.sh: notifications from inside the server's sandbox, with the help's examples and the recipe's.

notifications_recipe=../../docs/recipes/notifications.md

# start_receivers HOST: gives the examples' names to the host itself, where a webhook and a mail server write to /srv/received.
start_receivers() {
  install_packages "$1" msmtp
  on "$1" 'cat > /srv/receivers.py' < notifications/receivers.py
  succeeds "$1" 'echo 127.0.0.1 ntfy.example.com mail.example.com other.example.com >> /etc/hosts'
  succeeds "$1" 'cd /srv && openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ca -keyout ca.key -out ca.crt'
  succeeds "$1" 'cd /srv && openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=receivers -CA ca.crt -CAkey ca.key \
    -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:ntfy.example.com,DNS:mail.example.com \
    -keyout receivers.key -out receivers.crt'
  succeeds "$1" 'systemd-run --unit receivers --working-directory /srv python3 receivers.py'
  within 20 "the receivers do not start" has_effect "$1" '[ -e /srv/received ]'
}

# test_arrives TEXT…: flh1's test message must reach a receiver, with each TEXT.
test_arrives() {
  local text
  succeeds flh1 ': > /srv/received; fairlead notify test && cat /srv/received'
  for text in "$@"; do said "$text"; done
}

# run_recipe_lines TEXT: runs the recipe's commands that contain TEXT on flh1.
run_recipe_lines() { succeeds flh1 "set -e; $(sed -n 's/^sudo //p' "$notifications_recipe" | grep -F -- "$1")"; }

notifications_by_webhook() {
  step "notifications by HTTPS"
  example 'sudo fairlead notify set https://ntfy.example.com/alerts' flh1 'fairlead notify status | grep sends'
  has_effect flh1 'stat -c %U:%G:%a /etc/fairlead/notify.toml | grep -x root:fairlead:640' || fail "the file's access is wrong"
  fails_with flh1 'fairlead notify test' "does not trust the CA"
  succeeds flh1 'cp /srv/ca.crt /usr/local/share/ca-certificates && update-ca-certificates'
  example 'sudo fairlead notify test' flh1 'grep "X-Title: Fairlead: test message" /srv/received'
  succeeds flh1 'fairlead notify set https://other.example.com/alerts'
  fails_with flh1 'fairlead notify test' "is for another name"
  on flh1 'echo https://ntfy.example.com/chat > webhook.txt'
  example 'sudo fairlead notify set --url-file webhook.txt --format slack' flh1 'grep slack /etc/fairlead/notify.toml'
  test_arrives 'POST /chat' '{"text":"Fairlead: test message'
  example 'sudo fairlead notify set --delay 5m' flh1 'grep 300s /etc/fairlead/notify.toml; grep /chat /etc/fairlead/notify.toml'
  held "the host's CAs decide, and no restart is needed"
}

notifications_by_program() {
  step "notifications by msmtp and curl"
  sed -n '/^# \/etc\/msmtprc/,/^from /p' "$notifications_recipe" | on flh1 'cat > /etc/msmtprc'
  run_recipe_lines /etc/msmtprc
  example 'sudo fairlead notify set --format mail -- msmtp ops@example.com' flh1 'fairlead notify status | grep program'
  test_arrives STARTTLS 'AUTH PLAIN' 'Subject: Fairlead: test message'
  run_recipe_lines 'msmtp --host'
  test_arrives 'RCPT TO:<ops@example.com>' 'From: fairlead@example.com' 'Subject: Fairlead: test message'
  on flh1 'echo "url = https://ntfy.example.com/curl" > /etc/fairlead/notify.curl'
  run_recipe_lines ' curl '
  test_arrives 'POST /curl' '"event":"test"'
  succeeds flh1 'rm /etc/fairlead/notify.curl; cp /bin/true /root/hook; fairlead notify set -- /root/hook'
  fails_with flh1 'fairlead notify test' "failed to start the program" sandbox
  held "both work in the sandbox, and the test notices a program that does not"
}

notifications_of_a_host() {
  step "notifications of a dead host"
  succeeds flh2 "fairlead join $node_token"
  fails_with flh2 'fairlead notify set https://ntfy.example.com/alerts' "only servers send"
  succeeds flh1 'fairlead notify set https://ntfy.example.com/alerts --delay 3s; : > /srv/received'
  $hosts cut flh2
  within 90 "no message about flh2 arrives" has_effect flh1 'grep "X-Title: Fairlead problem: .*flh2" /srv/received'
  $hosts boot flh2
  within 90 "no message about its return arrives" has_effect flh1 'grep "X-Title: Fairlead resolved: .*flh2" /srv/received'
  succeeds_without flh1 'journalctl -u fairlead-server' example.com
  held "its death and its return are reported, and the log has no URL"
}

# Prints the titles that the servers in `running` have given to logger.
logged_titles() {
  local host
  for host in ${running:-$three}; do on "$host" 'journalctl -t receiver -o cat'; done | grep '^Fairlead' || true
}

logged_titles_are() { [ "$(logged_titles | grep -c -- "$1")" = "$2" ]; }

notifications_of_a_cut_off_server() {
  local host
  step "notifications while the sender is cut off from its peers"
  succeeds flh2 "fairlead join --role server $server_token"
  succeeds flh3 "fairlead join --role server $server_token"
  for host in $three; do succeeds "$host" 'fairlead notify set --delay 8s -- logger -t receiver'; done
  within 30 "flh1 is not the sender" has_effect flh2 'fairlead notify status | grep "^flh1.*sends"'
  succeeds flh1 'nft "add table inet cut; add chain inet cut out { type filter hook output priority 0; };
    add rule inet cut out tcp dport 7401 drop; add rule inet cut out tcp sport 7401 drop"'
  within 90 "the majority does not report flh1" logged_titles_are 'problem: .*flh1' 1
  succeeds flh1 'nft delete table inet cut'
  within 90 "the return of flh1 is not reported" logged_titles_are 'resolved: .*flh1' 1
  logged_titles_are . 2 || fail "there are other messages: $(logged_titles)"
  held "the majority reports it, and it reports no lost quorum"
}

notifications_after_a_power_cut() {
  local sender running other before
  step "notifications after the sender's power is cut"
  sender=$(on flh1 fairlead notify status | awk '/sends/ {print $1}')
  running=$(xargs -n 1 <<< "$three" | grep -v -x "$sender" | xargs)
  other=${running%% *}
  # The others need a moment to learn of the latest message.
  sleep 3
  before=$(logged_titles | grep -c . || true)
  $hosts cut "$sender"
  within 90 "no message about $sender arrives" logged_titles_are . $((before + 1))
  logged_titles | grep -q "problem: $sender went down" || fail "the messages are: $(logged_titles)"
  succeeds "$other" 'fairlead create service clusterip idle --tcp 80'
  within 90 "a new problem is not reported" logged_titles_are 'problem: idle' 1
  succeeds "$other" 'fairlead delete service idle'
  within 90 "no problem ends while a host is off" logged_titles_are 'resolved: idle' 1
  $hosts boot "$sender"
  within 120 "the return of $sender is not reported" logged_titles_are "resolved: $sender went down" 1
  logged_titles_are . $((before + 4)) || fail "there are other messages: $(logged_titles)"
  held "another server takes over, and reports other problems meanwhile"
}

phase_notifications() {
  local host has_no_secret='! grep -rs -e example.com -e logger /etc/fairlead'
  for host in $three; do provide "$host" linked; done
  start_receivers flh1
  succeeds flh1 'fairlead init'
  read_tokens
  notifications_by_webhook
  notifications_by_program
  notifications_of_a_host
  notifications_of_a_cut_off_server
  notifications_after_a_power_cut
  step "the end of notifications"
  example 'sudo fairlead notify remove' flh1 'fairlead notify status | grep -w off'
  succeeds flh3 "fairlead join --role agent && $has_no_secret"
  succeeds flh2 "fairlead leave && $has_no_secret"
  held "a host that is no longer a server has no receiver"
}

# Needs the cluster of phase_site.
phase_site_notifications() {
  local setting='{"server_notify": {"program": ["logger", "-t", "s3cr3t \"\\ 🔥"], "delay": 30}}'
  step "notifications by Ansible"
  play site -v --diff -e "fairlead_file=$run/fairlead" -e "$setting" || fail "site fails with server_notify"
  ! grep s3cr3t "$last_play" || fail "the playbook prints the receiver"
  within 30 "not every server has the receiver" has_effect flh1 'fairlead notify status | grep -c program | grep -x 3'
  succeeds flh2 'fairlead notify test'
  within 10 "the test message is not in the journal" has_effect flh2 'journalctl | grep "s3cr3t .* 🔥.*test message"'
  held "every server has the receiver"
}

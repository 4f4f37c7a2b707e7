# rpm.sh defines package_version, package_release and files_root, which has the finished files.
%global __os_install_post %{nil}
%global _build_id_links none
%global _binary_payload w6.xzdio
%global _binary_filedigest_algorithm 8
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1
# They restart one after the other, so the standby or the agent always answers node-local DNS.
%global units fairlead-server.service fairlead-dns-standby.service fairlead-agent.service
# These stop and restart with the agent.
%global optional_units fairlead-podman.socket fairlead-address-hook.service

Name: fairlead
Version: %{package_version}
Release: %{package_release}
Summary: Kubernetes Services for plain hosts
License: Apache-2.0
Requires(pre): coreutils
Requires(post,preun): systemd
Recommends: ca-certificates
Recommends: iptables
Recommends: nftables

%description
Fairlead gives a changing set of pods a stable virtual IP and DNS name,
programmed into the kernel of every node, without running Kubernetes. One
binary provides the server, the agent and the CLI.

Installing the package does not enable or start any service. Run
"fairlead init" to create a cluster.

%install
cp -a %{files_root}/. %{buildroot}
install -D -m 644 -t %{buildroot}/etc/fairlead %{buildroot}/usr/share/fairlead/*.toml
echo %{version} > %{buildroot}/usr/share/fairlead/version

# In each script, $1 is the number of versions that will be installed when this step has ended.
%pre
if [ "$FAIRLEAD_DOWNGRADE" != yes ] && [ -n "$(ls -A /var/lib/fairlead/server 2> /dev/null)" ]; then
    installed=$(cat /usr/share/fairlead/version /var/lib/fairlead/removed-version 2> /dev/null | head -n 1)
    if [ "$(printf '%%s\n' "$installed" %{version} | sort -V | tail -n 1)" != %{version} ]; then
        echo "fairlead: /var/lib/fairlead/server was written by $installed, and an older program may not start on it: nothing is changed." >&2
        echo "fairlead: if \`fairlead status\` shows a machine version that it knows, set FAIRLEAD_DOWNGRADE=yes." >&2
        exit 1
    fi
fi

%post
rm -f /var/lib/fairlead/removed-version
# The files that a lone binary has installed would override the package's.
for file in /etc/systemd/system/fairlead-* /etc/sysusers.d/fairlead.conf /etc/tmpfiles.d/fairlead.conf; do
    if [ -f "$file" ] && grep -q '^# Written by fairlead init or join' "$file"; then
        rm "$file"
        for link in /etc/systemd/system/*.wants/"${file##*/}"; do
            [ ! -L "$link" ] || ln -sf "/usr/lib/systemd/system/${file##*/}" "$link"
        done
    fi
done
systemd-sysusers fairlead.conf || exit 1
systemd-tmpfiles --create fairlead.conf
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    if [ "$1" -gt 1 ]; then
        for unit in %{units}; do
            systemctl try-restart "$unit"
        done
    fi
fi
exit 0

%preun
[ "$1" = 0 ] || exit 0
# The host's resolver must not be left pointing at the daemons that stop below.
if [ -x /usr/bin/fairlead ] && ! /usr/bin/fairlead dns uninstall; then
    echo "fairlead: failed to restore the host's resolver; fix the error above, then remove the package again." >&2
    exit 1
fi
if [ -d /run/systemd/system ]; then
    systemctl stop %{units}
fi
# Nothing could remove the rules once the program is gone. They guard the pod network, so that goes first.
if [ -n "$(ls -A /var/lib/fairlead/agent 2> /dev/null)" ]; then
    if ! { /usr/bin/fairlead network delete && /usr/bin/fairlead agent cleanup; }; then
        echo "fairlead: this node's rules stay in its kernel until it boots." >&2
    fi
fi
systemctl --quiet --no-reload disable %{units} %{optional_units}
[ -z "$(ls -A /var/lib/fairlead/server 2> /dev/null)" ] || echo %{version} > /var/lib/fairlead/removed-version
exit 0

%postun
[ -d /run/systemd/system ] || exit 0
systemctl daemon-reload
# A unit that has failed would keep the host degraded after its file is gone.
[ "$1" != 0 ] || systemctl reset-failed 'fairlead-*'
exit 0

%files
/usr/bin/fairlead
/usr/lib/systemd/system/*
/usr/lib/sysusers.d/*
/usr/lib/tmpfiles.d/*
%dir /etc/fairlead
%config(noreplace) /etc/fairlead/*.toml
/usr/share/bash-completion/completions/*
/usr/share/fairlead
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
%doc /usr/share/doc/fairlead
%doc /usr/share/man/man1/*
%license /usr/share/licenses/fairlead

#!/bin/sh
# Install the programs that some tests start beside Python: a Ruby with its XML-RPC client, Prometheus (with promtool),
# Chromium, bubblewrap, the terminal tmux, OpenSSH, ip and sysctl, and the proxies of docs/guides/proxies.md.
# Only root can, with apt; otherwise the tests that need them are left out, and the summary says so. With CI set, that is an error.
set -u
missing=""
ruby -e 'require "xmlrpc/client"' 2>/dev/null || missing="ruby"
command -v promtool >/dev/null || missing="$missing prometheus"
command -v chromium >/dev/null || missing="$missing chromium fonts-liberation"
command -v bwrap >/dev/null || missing="$missing bubblewrap"
[ -x /usr/sbin/ip ] || missing="$missing iproute2"
[ -x /usr/sbin/sysctl ] || missing="$missing procps"
command -v tmux >/dev/null || missing="$missing tmux"
[ -x /usr/sbin/sshd ] || missing="$missing openssh-server openssh-client"
[ -x /usr/lib/squid/security_file_certgen ] || missing="$missing squid-openssl"
[ -x /usr/sbin/apache2 ] || missing="$missing apache2-bin"
[ -x /usr/sbin/nginx ] || missing="$missing nginx-light"
[ -x /usr/sbin/haproxy ] || missing="$missing haproxy"
command -v caddy >/dev/null || missing="$missing caddy"
command -v tinyproxy >/dev/null || missing="$missing tinyproxy-bin"
[ -n "$missing" ] || exit 0
if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
    if [ ! -e /usr/sbin/policy-rc.d ]; then # packages ask it before they start a service; 101 forbids it
        trap 'rm -f /usr/sbin/policy-rc.d' EXIT
        trap 'exit 1' INT TERM
        printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d && chmod 755 /usr/sbin/policy-rc.d
    fi
    # shellcheck disable=SC2086 # one word for each package
    apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $missing >/dev/null && exit 0
fi
echo "not installed: $missing" >&2
[ -z "${CI:-}" ]

#!/bin/sh
# An operator's own deployment: it switches to the release that the file `next` names.
set -e
ln -sfn "releases/$(cat /srv/shop/next)" /srv/shop/current
systemctl restart shop

# Installs the archive with the install script, and runs a site with nothing else.
source tests/deploy/lib.sh
need python3 curl
isolate
archive=meridian-$VERSION-linux-$arch.tar.gz

step "a changed file is refused"
mkdir changed
cp "$ARTIFACTS"/{install.sh,"$archive"} changed
echo >>"changed/$archive"
prints 'wrong checksum' sh changed/install.sh --prefix "my prefix"
not test -e "my prefix"

step "download, and keep the directories that exist"
mkdir -m 700 "my prefix" "my prefix/bin" elsewhere
ln -s ../elsewhere "my prefix/share"
python3 -m http.server --bind 127.0.0.1 --directory "$ARTIFACTS" 8000 &>http.log &
eventually curl --noproxy '*' -fs 127.0.0.1:8000
sed 's|^downloads=.*|downloads=http://127.0.0.1:8000|' "$ARTIFACTS/install.sh" | no_proxy='*' sh -s -- --prefix "my prefix"
same "$(stat -c %a "my prefix/bin")" 700
test -f elsewhere/doc/meridian/docs/install.md

step "a site needs no other program, also behind a link"
ln -s "my prefix/bin/meridian" meridian
PATH= ./meridian init --dir site --region us --name a --address 127.0.0.1 >/dev/null
PATH= ./meridian run --dir site &>site.log &
eventually ./meridian credentials --dir site app --out app
eventually sh -c 'PATH=; . app/env; etcdctl put greeting hello'

#!/bin/sh
# Makes an environment and installs jaxlab in it, with the versions pinned for its
# Python: setup.sh FOLDER [EXTRAS], as in `setup.sh .venv dev,docs`. The Makefile
# calls it. PYTHON names the interpreter of a new environment (by default that of
# .python-version), PINS a constraints file to take instead. uv installs, from PyPI where
# it is not there, or pip where uv cannot be had or INSTALLER=pip asks for it. With the
# extra `peers`, torch and libtpu are left out if they cannot be had.
set -eu

folder=$1
extras=${2:-}
python=${PYTHON:-python$(cat .python-version)}
inside=$folder/bin/python

die() {
  echo "$*" >&2
  exit 1
}

# An environment that has pip is complete; `venv` repairs one that was interrupted.
if ! "$inside" -m pip --version >/dev/null 2>&1; then
  "$python" -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null || die \
    "jaxlab needs Python 3.14, and $python" \
    "$("$python" --version 2>/dev/null | sed 's/^/is /' | grep . || echo 'does not run'):" \
    "name another, as in 'make test PYTHON=/path/to/python3.14'"
  "$python" -m venv "$folder"
fi

own=$("$inside" -c 'import sys; print("py%d%d.txt" % sys.version_info[:2])')
pins=${PINS:-constraints/$own}
if ! [ -f "$pins" ]; then
  newest=$(ls constraints/py*.txt | sort | tail -n 1)
  echo "no $pins yet: taking $newest, untested with this Python" >&2
  pins=$newest
fi

case ,$extras, in
  *,gpu,* | *,cuda12,*) cuda= ;;
  *) cuda="-c constraints/no-cuda.txt" ;;
esac

works() { "$1" --version >/dev/null 2>&1; }

uv=
if [ "${INSTALLER:-uv}" != uv ]; then
  :
elif works uv; then
  uv=uv
else
  works "$folder/bin/uv" ||
    "$inside" -m pip install -qq --disable-pip-version-check uv >/dev/null 2>&1 || :
  if works "$folder/bin/uv"; then uv=$folder/bin/uv; fi
fi
if [ -n "$uv" ]; then
  name=uv time="less than a minute"
  eval "$("$inside" scripts/pip_settings.py)"
  # Compiling all packages takes longer than compiling what the first start imports,
  # but where Python may not write bytecode, every start would compile again.
  set -- "$uv" pip install --quiet --python "$inside" \
    ${PYTHONDONTWRITEBYTECODE:+--compile-bytecode}
else
  [ -z "${UV_RESOLUTION:-}" ] || die "only uv can install the $UV_RESOLUTION versions"
  name=pip time="some minutes"
  set -- "$inside" -m pip install -qq --disable-pip-version-check
fi

echo "setting up $folder: jaxlab${extras:+[$extras]}, pinned by $pins ($name takes $time)"
case ,$extras, in
  # Tests use only tunix's models; its other parts exclude the pinned safetensors.
  # BrowserGym pins a Playwright that has no build for this Python.
  *,peers,*) "$@" --no-deps google-tunix==0.1.7 \
    browsergym-core==0.14.3 browsergym-miniwob==0.14.3 ||
    echo "NO tunix or BrowserGym in $folder: their tests are skipped" >&2 ;;
esac
case ,$extras, in
  # The pinned libtpu is the tests' compiler. To run on a TPU, jax requires its own.
  *,tpu,*) sed '/^libtpu==/d' "$pins" >"$folder/pins.txt" && pins=$folder/pins.txt ;;
esac
set -- "$@" --constraint "$pins"

# The peers that not every package index has are added one by one, below.
requested=$extras
extras=$(echo ",$extras," | sed 's/,peers,/,peers-base,/; s/^,//; s/,$//')
# shellcheck disable=SC2086  # $cuda is two words or none
"$@" $cuda --editable ".${extras:+[$extras]}" ||
  die "$name could not install jaxlab${extras:+[$extras]}: its error is above"
case ,$requested, in
  *,peers,*) ;;
  *) exit 0 ;;
esac

# skip_peer NAME HINT...: reports a peer that cannot be installed.
skip_peer() {
  peer=$1
  shift
  [ -z "${PINS:-}" ] || die "$name could not install $peer, and pins need all peers"
  echo "NO $peer in $folder: the tests that need it are skipped. $*" >&2
}

# PyPI's torch for Linux needs CUDA, which constraints/no-cuda.txt refuses at once. So
# the first attempt succeeds with a CPU wheel that the user has configured, or on a
# platform without CUDA. The second takes the CPU build from torch's own index, and the
# last takes PyPI's with its 3 GB.
with_torch=".[$extras,peers-torch]"
# shellcheck disable=SC2086
"$@" $cuda --editable "$with_torch" 2>"$folder/torch.log" ||
  { [ -n "$uv" ] && "$@" --torch-backend cpu --editable "$with_torch" 2>>"$folder/torch.log"; } ||
  "$@" --editable "$with_torch" 2>>"$folder/torch.log" ||
  skip_peer torch "To try again, put torch's CPU wheel in a folder, name that by" \
    "PIP_FIND_LINKS=FOLDER, and remove $folder. See also $folder/torch.log."

"$@" --editable ".[$extras,peers-tpu]" ||
  skip_peer libtpu "Remove $folder to try again."

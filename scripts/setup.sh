#!/bin/sh
# Makes an environment and installs jaxlab in it, with the versions pinned for its
# Python: setup.sh FOLDER [EXTRAS], as in `setup.sh .venv dev,docs`. The Makefile
# calls it. PYTHON names the interpreter of a new environment (python3), PINS a
# constraints file to take instead. uv installs, from PyPI where it is not there, or
# pip where uv cannot be had or INSTALLER=pip asks for it.
set -eu

folder=$1
extras=${2:-}
python=${PYTHON:-python3}
inside=$folder/bin/python

die() {
  echo "$*" >&2
  exit 1
}

# An environment that has pip is complete; `venv` repairs one that was interrupted.
if ! "$inside" -m pip --version >/dev/null 2>&1; then
  "$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null || die \
    "jaxlab needs Python 3.11 or newer, and $python" \
    "$("$python" --version 2>/dev/null | sed 's/^/is /' | grep . || echo 'does not run'):" \
    "name another, as in 'make test PYTHON=python3.12'"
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
  name=pip time="some minutes"
  set -- "$inside" -m pip install -qq --disable-pip-version-check
fi

echo "setting up $folder: jaxlab${extras:+[$extras]}, pinned by $pins ($name takes $time)"
case ,$extras, in
  # Tests use only tunix's models; its other parts need an older safetensors than ours.
  *,peers,*) "$@" --no-deps google-tunix==0.1.7 ||
    echo "NO tunix in $folder: the tests on its models are skipped" >&2 ;;
esac
case ,$extras, in
  # The pinned libtpu is the tests' compiler. To run on a TPU, jax requires its own.
  *,tpu,*) sed '/^libtpu==/d' "$pins" >"$folder/pins.txt" && pins=$folder/pins.txt ;;
esac
# shellcheck disable=SC2086  # $cuda is two words or none
set -- "$@" --constraint "$pins" $cuda --editable
"$@" ".${extras:+[$extras]}" || case ,$extras, in
  *,peers,*)
    [ -z "${PINS:-}" ] || die "$name could not install all peers, and pins need them all"
    echo "trying again without libtpu, which some package indexes do not have" >&2
    "$@" ".[$(echo "$extras" | sed 's/peers/peers-no-tpu/')]" || die \
      "$name could not install the peers. Conflicting dependencies mean that it" \
      "found only torch's CUDA build, which constraints/no-cuda.txt refuses: put torch's" \
      "CPU wheel in a folder and name that by PIP_FIND_LINKS=FOLDER"
    echo "NO libtpu in $folder: nothing is compiled for TPUs, and those tests are" \
      "skipped. Remove the folder to try again." >&2 ;;
  *) die "$name could not install jaxlab${extras:+[$extras]}: its error is above" ;;
esac

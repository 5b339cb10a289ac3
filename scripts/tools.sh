# Scripts source this in the repository's root before they call cmake, ctest or ninja. Where the
# system's are missing or too old, scripts/setup.sh has installed newer ones into .venv.
if [ -x .venv/bin/cmake ] || [ -x .venv/bin/ninja ]; then PATH=$PWD/.venv/bin:$PATH; fi

# This compiler launcher fails if the compiler warns. Unlike -Werror it adds no flag, so ccache, which
# replays warnings, serves builds with and without GRADWIRE_WERROR from the same objects.
{ diagnostics=$("$@" 2>&1 >&3); status=$?; } 3>&1
[ -z "$diagnostics" ] || printf '%s\n' "$diagnostics" >&2
case $diagnostics in
  *warning:* | *'[-W'*)
    echo "error: GRADWIRE_WERROR treats warnings as errors" >&2
    # Make would otherwise take the object file for up to date.
    while [ $# -gt 1 ] && [ "$1" != -o ]; do shift; done
    [ "$1" != -o ] || rm -f "$2"
    exit 1
    ;;
esac
exit "$status"

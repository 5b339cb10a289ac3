"""Sorts the differences between two results of a scenario into corrections and faults."""


def failure_of(result):
    if result["errors"]:
        return f"it fails: {result['errors'][0]}"
    if len(result["saved"]) > 1 or len(result["weights"]) > 1:
        return "the replicas differ"
    return None


def compare(scenario, old, new, corrections):
    """Return the names of the corrections that explain a difference, and the faults."""
    if failure := failure_of(new):
        return set(), [failure + (", and the release fails too" if failure_of(old) else "")]
    if new["without_discards"] not in ([], new["weights"]):
        is_new = old["without_discards"] == old["weights"]
        return set(), ["discards change the weights" + ("" if is_new else ", as on the release")]
    if failure := failure_of(old):
        is_other_error = old["errors"] and "loading hangs" not in failure
        return {f"On the release, {'it raises an error' if is_other_error else failure}"}, []
    differences = [("changes", key) for key in ("saved", "weights") if old[key] != new[key]]
    differences += [("gone", line) for line in old["warnings"] if line not in new["warnings"]]
    differences += [("added", line) for line in new["warnings"] if line not in old["warnings"]]
    possible = [one for one in corrections if one.applies(scenario, old, new)]
    used, faults = set(), []
    for kind, text in differences:
        if fitting := [one for one in possible if any(w in text for w in getattr(one, kind))]:
            used.add(fitting[0].name)
        elif kind == "changes":
            faults.append(f"the {'saved' if text == 'saved' else 'final'} weights have changed")
        else:
            faults.append(f"a warning is {kind}: {text}")
    return used, faults

"""Builds the JavaScript queries of projections."""


def handling(code, source="fromStream('a')", init="{n: 0, seen: []}"):
    return f"{source}.when({{$init: () => ({init}), $any: (s, e) => {{ {code}; }}}})"

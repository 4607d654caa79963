"""Selects cells of the matrix. Each store and each kind of listener has tags, and a cell has those of both."""


def fits(condition, tags):
    """Return whether the tags satisfy each word of a condition. `a|b` needs one of two tags, and `!a` excludes one."""

    def satisfies(word):
        return word[1:] not in tags if word.startswith("!") else word in tags

    return all(any(map(satisfies, word.split("|"))) for word in condition.split())

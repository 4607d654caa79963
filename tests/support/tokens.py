"""An identity provider, for the tests of credentials that are renewed."""

import trio

from trio_extreme import Credentials


class Provider:
    """An identity provider whose tokens get longer, and of which the node knows only the last."""

    def __init__(self):
        self.tokens = {"t": "admin"}
        self.calls = 0
        self.seconds = 0.5
        self.error = None

    def expire(self, login="admin"):
        (token,) = self.tokens
        self.tokens.clear()
        self.tokens[token + "t"] = login

    async def __call__(self):
        self.calls += 1
        await trio.sleep(self.seconds)
        if self.error:
            raise self.error
        return Credentials(token=next(iter(self.tokens)))

"""Prints which of 1000 users get the new checkout. It needs KVP2P_URL and FLAGS_TOKEN."""

import os

from openfeature import api
from openfeature.contrib.provider.ofrep import OFREPProvider
from openfeature.evaluation_context import EvaluationContext

url = f"{os.environ['KVP2P_URL']}/flags/features"
headers = {"Authorization": f"Bearer {os.environ['FLAGS_TOKEN']}"}
api.set_provider_and_wait(OFREPProvider(url, headers_factory=lambda: headers))
flags = api.get_client()

for user in (f"user-{number}" for number in range(1000)):
    if flags.get_boolean_value("new-checkout", False, EvaluationContext(user)):
        print(user)

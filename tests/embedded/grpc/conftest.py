from tests.grpc.conftest import client, handlers, node, scene, version  # noqa: F401 - fixtures

"""A stock gRPC client without a proto file. It discovers the lock service by reflection, as grpcurl
does.
"""

from __future__ import annotations

import sys

import grpc
from google.protobuf import descriptor_pool, json_format, message_factory
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import (
    ProtoReflectionDescriptorDatabase,
)

SERVICE = "tracker.lock.v1alpha1.LockService"


def main(address: str) -> None:
    with grpc.insecure_channel(address) as channel:
        database = ProtoReflectionDescriptorDatabase(channel)
        pool = descriptor_pool.DescriptorPool(database)
        # `grpcurl describe` requests the descriptor of every listed service.
        described = [pool.FindServiceByName(name).full_name for name in database.get_services()]
        assert SERVICE in described, described
        methods = pool.FindServiceByName(SERVICE).methods_by_name

        def call(name: str, **fields: object) -> dict[str, object]:
            method = methods[name]
            request = message_factory.GetMessageClass(method.input_type)
            response = message_factory.GetMessageClass(method.output_type)
            stub = channel.unary_unary(f"/{SERVICE}/{name}", request.SerializeToString, response.FromString)
            return json_format.MessageToDict(stub(json_format.ParseDict(fields, request()), timeout=20))

        def rejected(name: str, **fields: object) -> grpc.RpcError:
            try:
                call(name, **fields)
            except grpc.RpcError as error:
                return error
            raise AssertionError(f"{name} {fields} is not refused")

        lock = call("CreateLock", service="grpc", who="größe", environment="prod", resource="db")["lock"]
        assert isinstance(lock, dict) and lock["who"] == "größe" and "createdAt" in lock, lock
        again = rejected("CreateLock", service="grpc", environment="prod", resource="db")
        assert again.code() == grpc.StatusCode.UNKNOWN, again
        assert "is already locked for db in prod by größe" in again.details(), again
        assert call("GetLock", id=lock["id"])["lock"] == lock
        assert call("UpdateLock", id=lock["id"], who="me")["lock"] == lock
        listed = call("ListLocks", perPage=1000, page=1)
        assert lock["id"] in [one["id"] for one in listed["locks"]], listed
        assert call("UnLock", id=lock["id"]) == {"message": "lock deleted", "id": lock["id"], "count": "1"}
        assert "no event found in tracker" in rejected("UnLock", id=lock["id"]).details()


if __name__ == "__main__":
    main(sys.argv[1])

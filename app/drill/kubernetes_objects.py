"""The fields of Kubernetes' pods, nodes and Secrets that a drill reads. All other fields are ignored.

The names of these classes appear in the messages about invalid input.
"""

from collections.abc import Mapping
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field
from pydantic.alias_generators import to_camel


class _Fields(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, frozen=True)


class _Owner(_Fields):
    kind: str
    name: str
    controller: bool = False


class _Metadata(_Fields):
    name: str
    namespace: str = "default"
    labels: Mapping[str, str] = {}
    owner_references: tuple[_Owner, ...] = ()


class _Container(_Fields):
    name: str
    image: str
    image_pull_policy: str = ""


class _VolumeImage(_Fields):
    reference: str
    pull_policy: str = ""


class _Volume(_Fields):
    image: _VolumeImage | None = None


class _SecretName(_Fields):
    name: str = ""


class _PodSpec(_Fields):
    """Ephemeral containers are left out, because a pod's replacement does not have them."""

    containers: tuple[_Container, ...]
    init_containers: tuple[_Container, ...] = ()
    volumes: tuple[_Volume, ...] = ()
    image_pull_secrets: tuple[_SecretName, ...] = ()
    node_name: str = ""
    node_selector: Mapping[str, str] = {}


class _ContainerStatus(_Fields):
    name: str
    image_id: Annotated[str, Field(alias="imageID")] = ""


class _PodStatus(_Fields):
    phase: str = ""
    container_statuses: tuple[_ContainerStatus, ...] = ()
    init_container_statuses: tuple[_ContainerStatus, ...] = ()


class Pod(_Fields):
    """A pod. Kubernetes has already copied the pull secrets of its service account into `spec`."""

    metadata: _Metadata
    spec: _PodSpec
    status: _PodStatus = _PodStatus()


class _NodeInfo(_Fields):
    architecture: Annotated[str, Field(pattern=r"^[a-z0-9]*$")] = ""
    operating_system: Annotated[str, Field(pattern=r"^[a-z]*$")] = ""


class _NodeStatus(_Fields):
    node_info: _NodeInfo = _NodeInfo()


class Node(_Fields):
    """A node."""

    metadata: _Metadata
    status: _NodeStatus = _NodeStatus()


class Secret(_Fields):
    """A Secret of any type."""

    metadata: _Metadata
    type: str = "Opaque"
    data: Annotated[Mapping[str, str], Field(repr=False)] = {}

using System;
using System.ComponentModel;
using System.Runtime.InteropServices;
using System.Text;

namespace Kvorum
{
    /// <summary>The system calls that .NET Framework lacks, for Linux unless stated. A failure is a <see cref="Win32Exception"/>.</summary>
    internal static class Native
    {
        internal static readonly bool IsWindows = Environment.OSVersion.Platform == PlatformID.Win32NT;

        private const int HandleFlagInherit = 1;
        private const int ProtocolInfoBytes = 628;
        private const int ExecuteAccess = 1;
        // 0700
        private const int OwnerOnly = 7 << 6;

        /// <summary>For Windows, where .NET Framework lets every child inherit its sockets.</summary>
        internal static void ForbidInheritance(IntPtr handle) => Check(SetHandleInformation(handle, HandleFlagInherit, 0));

        /// <summary>For Windows. Returns the WSAPROTOCOL_INFOW from which that process opens the socket.</summary>
        internal static byte[] DuplicateSocket(IntPtr socket, int processId)
        {
            byte[] protocolInfo = new byte[ProtocolInfoBytes];
            Check(WSADuplicateSocketW(socket, processId, protocolInfo) == 0);
            return protocolInfo;
        }

        /// <summary>The duplicate is inheritable.</summary>
        internal static int Duplicate(int descriptor)
        {
            int duplicate = dup(descriptor);
            Check(duplicate >= 0);
            return duplicate;
        }

        internal static void Close(int descriptor) => Check(close(descriptor) == 0);

        internal static bool MayExecute(string path) => access(Terminated(path), ExecuteAccess) == 0;

        internal static void MakeExecutable(string path) => Check(chmod(Terminated(path), OwnerOnly) == 0);

        internal static void CreatePrivateFolder(string path)
        {
            if (mkdir(Terminated(path), OwnerOnly) != 0)
            {
                throw new Win32Exception($"the executable lacks the permission to run, and its copy {path} cannot be created: {new Win32Exception().Message}");
            }
        }

        private static byte[] Terminated(string path) => Encoding.UTF8.GetBytes(path + "\0");

        private static void Check(bool hasSucceeded)
        {
            if (!hasSucceeded)
            {
                throw new Win32Exception();
            }
        }

        [DllImport("kernel32", SetLastError = true)]
        private static extern bool SetHandleInformation(IntPtr handle, int mask, int flags);

        [DllImport("ws2_32", SetLastError = true)]
        private static extern int WSADuplicateSocketW(IntPtr socket, int processId, [Out] byte[] protocolInfo);

        [DllImport("libc", SetLastError = true)]
        private static extern int dup(int descriptor);

        [DllImport("libc", SetLastError = true)]
        private static extern int close(int descriptor);

        [DllImport("libc", SetLastError = true)]
        private static extern int access(byte[] path, int mode);

        [DllImport("libc", SetLastError = true)]
        private static extern int chmod(byte[] path, int mode);

        [DllImport("libc", SetLastError = true)]
        private static extern int mkdir(byte[] path, int mode);
    }
}
